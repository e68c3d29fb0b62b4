// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ruling} from "../interfaces/IArbitrator.sol";
import {Cheque} from "../interfaces/IJobEscrow.sol";
import {IJobMarket} from "../interfaces/IJobMarket.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {Arbitration, CaseState, IViolationCourt, ViolationKind} from "../interfaces/IViolationCourt.sol";
import {ArbitrationFixture} from "./ArbitrationFixture.sol";

/// @notice One party of a job accuses without a quorum, and the committee decides.
contract ComplaintTest is ArbitrationFixture {
    function setUp() public {
        begin();
    }

    function test_AComplaintRisksTheSlashThatItAsksFor() public {
        (uint256 bond, uint256 fee) = court.quoteComplaint(jobId, a.kind);
        eq(bond, ASK + FEE, "bond");
        eq(fee, FEE, "fee");
        bytes32 caseId = complainBy(hot(101), a);
        eq(caseId, court.complaintIdOf(a, cold(101)), "the hot key acts for its account");
        isState(caseId, CaseState.Arbitrating);
        Arbitration memory d = court.getArbitration(caseId);
        eq(d.party, cold(101), "party");
        eq(d.until, T0 + 8, "until");
        eq(seatPledged(0), bond, "from the seat's reserve");
        vm.expectRevert(wrongState(caseId, CaseState.Arbitrating));
        complained();
        vm.expectRevert(wrongState(caseId, CaseState.Arbitrating));
        appealBy(cold(1), caseId);
    }

    function test_OnlyAnotherPartyOfTheJobComplains() public {
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.NotConcerned.selector, jobId, cold(APPELLANT)));
        complainBy(cold(APPELLANT), a);
        vm.expectRevert(abi.encodeWithSelector(IViolationCourt.NotConcerned.selector, jobId, cold(1)));
        complainBy(cold(1), a);
        complainBy(cold(2), a);
        eq(locked(cold(2)), SLOT_STAKE + COMPLAINT_BOND, "a worker, from free stake");
    }

    function test_TheSubmitterNeedsFreeStake() public {
        stake(submitter, COMPLAINT_BOND - 1);
        vm.expectRevert(abi.encodeWithSelector(IStakeVault.InsufficientFreeStake.selector, submitter, COMPLAINT_BOND, COMPLAINT_BOND - 1));
        complainBy(submitter, a);
        stake(submitter, 1);
        decided(complainBy(submitter, a), Ruling.Upheld);
        eq(locked(submitter), 0, "the bond is free again");
    }

    function test_AnEquivocationNeedsItsProof() public {
        ViolationKind[3] memory kinds = [ViolationKind.None, ViolationKind.Equivocation, ViolationKind.VerifierEquivocation];
        for (uint256 i = 0; i < kinds.length; ++i) {
            a.kind = kinds[i];
            vm.expectRevert(abi.encodeWithSelector(IViolationCourt.KindNotSupported.selector, kinds[i]));
            complained();
        }
    }

    function test_UntilTheEndOfTheEvidenceTail() public {
        finish(jobId, 0);
        vm.warp(T0 + 3);
        complained();
        vm.warp(T0 + 4);
        vm.expectRevert(abi.encodeWithSelector(IJobMarket.TooLate.selector, T0 + 4, T0 + 4));
        complainBy(cold(102), a);
    }

    function test_AComplaintCapsNoPay() public {
        vm.warp(T0 + 50);
        Cheque memory c = postRecord(cheque(jobId, 1, 5 ether, 7 ether));
        complained();
        vm.warp(T0 + 52);
        eq(draw(c, 0), 5 ether, "all of it");
    }

    function test_TwoComplaintsSlashAnOffenceOnce() public {
        bytes32 first = complained();
        bytes32 second = complainBy(cold(102), a);
        decided(first, Ruling.Upheld);
        decided(second, Ruling.Upheld);
        eq(bonded(cold(1)), STAKE - ASK - FEE, "one slash, and the second fee");
        eq(inVault(cold(101)), STAKE + 15 ether, "the first has the reward");
        eq(inVault(cold(102)), STAKE, "the second loses nothing");
        eq(credits(address(arbitrator)), 2 * FEE, "both fees");
        nothingStays();
    }

    function test_ALostComplaintDoesNotStopAnother() public {
        decided(complained(), Ruling.Overturned);
        decided(complainBy(cold(102), a), Ruling.Upheld);
        eq(bonded(cold(1)), STAKE - ASK, "slashed");
    }

    function test_AComplaintAfterAnUpheldReportTakesOnlyTheFee() public {
        bytes32 reportId = appealed();
        bytes32 caseId = complainBy(cold(104), a);
        decided(reportId, Ruling.Upheld);
        decided(caseId, Ruling.Upheld);
        eq(bonded(cold(1)), STAKE - ASK - FEE, "one slash, and the second fee");
    }

    /// @dev Else friends of a cheat could report it, withhold their evidence, and so save it from the slash.
    function test_AReportThatFailedDoesNotStopAComplaint() public {
        bytes32 reportId = appealed();
        vm.warp(T0 + 2);
        decided(reportId, Ruling.Unserved);
        decided(complainBy(cold(104), a), Ruling.Upheld);
        eq(bonded(cold(1)), STAKE - ASK, "slashed");
    }

    function test_AReportWithoutARulingDoesNotStopAComplaint() public {
        bytes32 caseId = complainBy(cold(104), a);
        appealed();
        rules(caseId, Ruling.Upheld);
        vm.warp(T0 + 8);
        court.execute(caseId);
        eq(bonded(cold(1)), STAKE - ASK, "slashed");
    }
}
