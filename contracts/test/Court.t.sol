// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ownable} from "@openzeppelin/contracts/access/Ownable.sol";
import {ICourt} from "../interfaces/ICourt.sol";
import {IMarket} from "../interfaces/IMarket.sol";
import {IVerifierRegistry} from "../interfaces/IVerifierRegistry.sol";
import {Job, LeaseId, Terms} from "../interfaces/Types.sol";
import {Fixture} from "./Fixture.sol";

contract CourtTest is Fixture {
    LeaseId private _accused;

    function setUp() public override {
        super.setUp();
        _accused = claim(WORKER, 0);
    }

    function test_ASlashTakesHalfRewardsTheSignersAndBans() public {
        ICourt.Report memory report = makeReport(verifier, _accused);
        bytes32 caseId = court.reportDigest(report);
        bytes memory data = encodeSlash(_accused);
        claim(WORKER, 1); // Half of two slots is one whole stake.
        vm.expectEmit();
        emit ICourt.StakeSlashed(jobId, caseId, WORKER, report, only(judge), STAKE);
        sendSlash(data);
        assertStake(WORKER, BONDED - STAKE, 0);
        assertEq(balanceOf(verifier), 10_001, "the reporter's share");
        assertEq(balanceOf(judge), 10_001, "the countersigner's share");
        assertEq(vault.burnt(), STAKE - 20_002, "burnt");
        assertEq(vault.escrow(), BUDGET, "escrow");
        assertTrue(getSlot(0).vacant && getSlot(1).vacant, "all its slots are vacant");
        vm.expectPartialRevert(IMarket.WorkerIsBanned.selector);
        claim(WORKER, 0);
    }

    function test_ASlashedLeaseNamesTheBlockOfItsSlash() public {
        LeaseId memory other = claim(WORKER, 1);
        vm.roll(70);
        slash(_accused);
        vm.roll(90);
        assertEq(market.getLease(jobId, _accused).slashedBlock, 70, "block");
        assertEq(market.getLease(jobId, other).slashedBlock, 0, "a lease that only the ban has ended");
    }

    function test_AnAccountIsSlashedOnceInAJob() public {
        LeaseId memory other = claim(WORKER, 1);
        slash(_accused);
        expectRefusedSlash(encodeSlash(_accused), IMarket.AlreadySlashed.selector);
        expectRefusedSlash(encodeSlash(other), IMarket.AlreadySlashed.selector);
    }

    function test_OnlyTheJobsVerifierReports() public {
        bytes memory data = encodeSlash(makeReport(judge, _accused), only(verifier));
        expectRefusedSlash(data, IMarket.NotVerifierOfJob.selector);
    }

    function test_ARemovedVerifierNeitherReportsNorCountersigns() public {
        remove(judge);
        expectRefusedSlash(encodeSlash(_accused), IVerifierRegistry.NotAdmitted.selector);
        judge = admit(makeSigner(300));
        remove(verifier);
        expectRefusedSlash(encodeSlash(_accused), IVerifierRegistry.NotAdmitted.selector);
    }

    function test_AReportNamesTheKeyOfTheLease() public {
        ICourt.Report memory report = makeReport(verifier, _accused);
        report.key = RIVAL;
        expectRefusedSlash(encodeSlash(report, only(judge)), IMarket.WrongKey.selector);
    }

    function test_SlashesEndWithTheSlashablePeriod() public {
        wait(MIN_HOLD);
        leaveSlot(WORKER, _accused);
        wait(SLASHABLE);
        expectRefusedSlash(encodeSlash(_accused), IMarket.NoLongerSlashable.selector);
    }

    function test_TheDeploymentSetsTheNumberOfCountersigners() public {
        countersignatures = 2;
        deployAndJoin(defaultConfig());
        jobId = post(defaultTerms());
        ICourt.Report memory report = makeReport(verifier, claim(WORKER, 0));
        expectRefusedSlash(encodeSlash(report, only(judge)), ICourt.WrongCountersignerCount.selector);
        address[] memory others = new address[](2);
        others[0] = others[1] = judge;
        expectRefusedSlash(encodeSlash(report, others), ICourt.DuplicateSigner.selector);
        others[1] = admit(makeSigner(300));
        sendSlash(encodeSlash(report, others));
        assertEq(balanceOf(verifier), 3333, "the reporter's share");
        for (uint256 i = 0; i < 2; ++i) assertEq(balanceOf(others[i]), 3333, "a countersigner's share");

        report = makeReport(verifier, claim(RIVAL, 0));
        (others[0], others[1]) = (others[1], others[0]);
        sendSlash(encodeSlash(report, others));
    }

    function test_OnlyTheCourtSlashes() public {
        vm.expectPartialRevert(IMarket.NotCourt.selector);
        market.slashStake(jobId, _accused, WORKER, verifier);
    }

    function testFuzz_SlashingAFriendNeverPays(uint96 extraStake) public {
        Terms memory terms = defaultTerms();
        terms.stake = MIN_STAKE + (extraStake % STAKE);
        jobId = post(terms);
        slash(claim(RIVAL, 0));
        uint256 lost = BONDED - getAccount(RIVAL).stake;
        assertEq(lost, terms.stake / 2, "slashed");
        assertEq(balanceOf(verifier) + balanceOf(judge) + vault.burnt(), lost, "all parts");
        assertTrue(5 * vault.burnt() >= 4 * lost, "the friends lose four fifths");
    }
}

contract RegistryTest is Fixture {
    function test_OnlyTheOwnerAdmitsAndRemoves() public {
        vm.expectPartialRevert(Ownable.OwnableUnauthorizedAccount.selector);
        registry.admit(STRANGER);
        vm.expectPartialRevert(Ownable.OwnableUnauthorizedAccount.selector);
        registry.remove(verifier);
        vm.expectPartialRevert(IVerifierRegistry.OwnerIsRequired.selector);
        vm.prank(OWNER);
        registry.renounceOwnership();
    }

    function test_AdmissionAndRemovalHappenOnce() public {
        vm.expectPartialRevert(IVerifierRegistry.AlreadyAdmitted.selector);
        admit(verifier);
        remove(verifier);
        assertEq(registry.listVerifiers().length, 1, "verifiers");
        vm.expectPartialRevert(IVerifierRegistry.NotAdmitted.selector);
        remove(verifier);
        vm.expectPartialRevert(IVerifierRegistry.WasRemoved.selector);
        admit(verifier);
    }

    function test_RemovingTheVerifierEndsTheJobAndReturnsAll() public {
        LeaseId memory id = claim(WORKER, 0);
        remove(judge);
        wait(10);
        assertTrue(!getJob().lacksVerifier, "the removal of a judge ends nothing");
        remove(verifier);
        vm.expectPartialRevert(IMarket.JobIsClosed.selector);
        claim(RIVAL, 1);
        wait(10);
        market.refundJob(jobId);
        Job memory job = getJob();
        assertTrue(job.lacksVerifier && job.closesAt == START + 10 && job.endsAt == START + 10, "ended by the removal");
        assertEq(market.getLease(jobId, id).endsAt, START + 10, "the end of the lease");
        assertEq(balanceOf(SUBMITTER), job.budget, "refund");
        assertStake(WORKER, BONDED, 0);
    }

    function test_ARemovalDoesNotChangeAJobThatHasEnded() public {
        closeRound(lastRecord());
        wait(10);
        remove(verifier);
        assertTrue(!getJob().lacksVerifier && getJob().endsAt == START, "ended by its last record");
    }
}
